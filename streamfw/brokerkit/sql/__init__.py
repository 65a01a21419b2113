"""A broker and store on plain SQL, for databases without arrays, procedures or notifications.

A back end implements `Database` and `Dialect`, and derives its connection from `SqlConnection`.
"""
