raise ModuleNotFoundError("No module named 'aiokafka'", name="aiokafka")  # as if it were not installed
