"""A topic as the log of a shared reader (`Shared`), which lets several processes read one partition without a consumer
group.
"""
