"""A handler that takes an order, and a value of a dishka container."""

from dishka import Provider, Scope, make_async_container, provide
from orders import Order

from streamfw import App, subscriber
from streamfw.integrations.dishka import FromDishka, MessageProvider, setup_dishka


class Printer:
    def print(self, order: Order) -> None:
        print(repr(order))


class ShopProvider(Provider):
    printer = provide(Printer, scope=Scope.REQUEST)


@subscriber("orders")
async def ship(printer: FromDishka[Printer], order: Order) -> None:
    printer.print(order)


app = App(ship, name="shop")
setup_dishka(make_async_container(ShopProvider(), MessageProvider()), app)

if __name__ == "__main__":
    app.run()
