"""The runtime: one pump per subscriber.

    fetch(free capacity) -> lanes -> handler -> settlement buffer -> settle(many)

`pump` connects the parts. `workers` runs the handlers, `lanes` keeps the order of keys, `settler` settles in groups,
and `prefetch` decides how much is fetched.
"""
