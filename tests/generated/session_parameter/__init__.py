"""Generated handlers that commit, roll back and close the session that they take as a parameter."""
