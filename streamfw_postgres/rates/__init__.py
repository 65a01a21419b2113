"""The store of limits that several processes share: rates and permits."""
