"""The private and undocumented names of libraries that the core uses: one module for each library.

A back end has those of its drivers in its own module `private`. See `streamfw.brokerkit.private`.
"""
