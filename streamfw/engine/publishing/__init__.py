"""Publishing: the way from a value to a message that a broker has confirmed. `path` joins the steps."""
