"""What users write to declare an app: subscribers, routers, parameters, middleware, and options of a publish."""
