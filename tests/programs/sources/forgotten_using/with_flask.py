"""Views that publish after their commit, beside listeners of the program. It prints how each request ends."""

from flask import Flask, abort
from sqlalchemy import create_engine, event, text
from sqlalchemy.orm import scoped_session, sessionmaker

from streamfw import App
from streamfw.errors import BrokerRefused
from streamfw.integrations.sync import SyncApp

engine = create_engine("postgresql+psycopg://")
maker = sessionmaker(engine)
db = scoped_session(maker)
heard = set()
event.listen(engine, "do_execute", lambda *_: heard.add("statement"))
event.listen(maker, "before_commit", lambda _: heard.add("commit"))
event.listen(maker, "after_transaction_create", lambda *_: heard.add("begin"))
with maker.begin() as first:
    first.execute(text("select 1"))
heard.clear()

events = SyncApp(App(name="shop"))
event.listen(maker, "before_commit", lambda _: heard.add("later"))
web = Flask(__name__)
web.teardown_appcontext(lambda _: db.remove())


@web.get("/<ending>")
def sell(ending):
    db.execute(text("insert into sale default values"))
    if ending == "forgets":
        events.publish("sold", "rolled back")
    db.commit()
    events.publish("sold", "lost", using=db)
    if ending == "aborts":
        abort(409)
    if ending == "raises":
        raise LookupError
    return "sold"


web.register_error_handler(BrokerRefused, lambda _: ("refused", 400))
for ending in ("forgets", "aborts", "raises", "succeeds"):
    try:
        print(web.test_client().get(f"/{ending}").status_code)
    except BrokerRefused:
        print("refused")
print(*sorted(heard))
events.close()
