from streamfw import App, Publisher, subscriber


@subscriber("payments", transactional=True, publishes=Publisher("paid", broker="events"))
async def pay(amount: int) -> int:
    return amount


app = App(pay, name="shop", brokers={"events": "memory://"})
