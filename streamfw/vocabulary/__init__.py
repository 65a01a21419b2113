"""What users write to declare an app: subscribers, routers, parameters, middleware, and options of a publish.

- A *declaration* is what ``@subscriber`` records about a handler.
- A *template* is a name with placeholders, or the subscriber to it. Its subscriptions are added while the app runs.
- A *switch* is one subscriber that passes each message to the handler for its type. Each such handler is a *case*.
- A *marker* is an object in a parameter's annotation or default, such as ``Header()``. A *provider* is the function in
  the marker ``Depends(..)``.
"""
