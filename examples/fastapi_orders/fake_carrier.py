from typing import Annotated

from fastapi import FastAPI, Header, HTTPException

api = FastAPI()


@api.get("/cost")
async def cost(city: str) -> int:
    return 5


@api.post("/parcels")
async def book(city: str, idempotency_key: Annotated[str, Header()]) -> str:
    if city == "Atlantis":
        raise HTTPException(422)
    return idempotency_key.replace("order", "parcel")
