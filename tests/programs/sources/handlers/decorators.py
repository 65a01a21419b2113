"""Two decorators that print a handler's result. Their module does not know the types that handlers take."""

import functools


def printed(function):
    @functools.wraps(function)
    async def wrapper(*args, **kwargs):
        result = await function(*args, **kwargs)
        print(result)
        return result

    return wrapper


class Printed:
    def __init__(self, function):
        functools.update_wrapper(self, function)
        self.function = function

    async def __call__(self, *args, **kwargs):
        result = await self.function(*args, **kwargs)
        print(result)
        return result
