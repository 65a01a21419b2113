"""The runtime, which has one pump per subscriber.

    fetch(free capacity) -> lanes -> handler -> settlement buffer -> settle(many)

`pump` connects these parts, starts them and drains them:

- `fetcher` fetches when `room` allows it. `reopener` recovers from a failed fetch, and `surplus` gives messages back.
- `workers` runs the handlers, `lanes` keeps the order of keys, and `settler` settles in groups.
- `flow` carries out every outcome but an acknowledgement.
- `control` is what the source sees of the pump. Through it, `holds` stops the workers and `handover` cancels them.
- `diagnosis` and `stalls` tell what state the subscriber is in.
"""
