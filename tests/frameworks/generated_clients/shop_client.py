"""Calls the agents of `shop.py` through the generated package `api`. It fails with an `AssertionError`."""

import json
import os
import uuid
from datetime import date
from importlib import import_module
from pathlib import Path

from api import AuthenticatedClient, models
from api.api.agents import post_agents_find
from api.api.checkout import send_to_checkout
from api.api.diary import send_to_diary
from api.api.form import send_to_form
from api.api.night_bell import send_to_night_bell
from api.api.queue import send_to_queue
from api.api.status import get_status
from api.api.till import send_to_till

LARGE = 2**62 + 1
client = AuthenticatedClient(os.environ["API_URL"], token=os.environ["OPERATOR_TOKEN"], timeout=None)


def call(route, body):
    response = route.sync("ann", client=client, body=body, wait="60s")
    return response if isinstance(response, models.Error) else response.reply


def pay(method):
    return call(send_to_till, models.RequestTillPay("Pay", models.InputPay(LARGE, method)))


def refund(cents):
    return call(send_to_till, models.RequestTillRefund("Refund", models.InputRefund(cents)))


# No route is left out.
for path in json.loads(Path("api.json").read_text())["paths"].values():
    for operation in path.values():
        import_module(f"api.api.{operation['tags'][0]}.{operation['operationId']}".replace("-", "_"))

# One kind with several messages, and unions in both directions.
assert pay(models.InputCard("4242")) == models.OutputAccepted(LARGE, "accepted")
assert pay(models.InputVoucher(7)) == models.OutputDeclined(7, "declined")
assert refund(1) == LARGE - 1
assert call(send_to_till, models.RequestTillClose("Close", models.InputClose())) is None
assert call(send_to_night_bell, models.RequestNightBellClose("Close", models.InputClose())) is None
assert call(send_to_diary, models.RequestDiaryClose("Close", models.InputClose())) == {"pages": 3}
rejection = refund(LARGE + 1).error
assert (rejection.code, rejection.type_, rejection.data["limit"]) == ("rejected", "OverLimit", LARGE)

# Models that are both sent and returned, and share a part.
customer = models.InputCustomerCustomer(LARGE, models.InputCustomerAddress("0150"))
returned = call(send_to_till, models.RequestTillCustomer("Customer", customer))
assert (returned.id, returned.address.zip_code, returned.address.size) == (LARGE, "0150", "small")
move = models.InputMove(models.InputMoveAddress("0150"), models.InputMoveDog("dog", 2))
assert call(send_to_till, models.RequestTillMove("Move", move)).pet == models.OutputMoveDog("dog", 2)

# Each kind of field comes back as it was sent.
fields = {"ratio": 0.1 + 0.2, "by_year": {"2030": LARGE}, "at": "2030-01-31T09:00:00+01:00", "day": str(date.max)}
fields |= {"price": "12345678901234567.10", "id": str(uuid.UUID(int=1)), "data": "/w==", "took": "PT90S"}
fields |= {"size": "large", "level": 2, "point": [1, "a"], "tags": ["a"], "note": None, "amount": LARGE, "count": 1}
fields |= {"other_size": "small"}
status = call(send_to_form, models.RequestFormStatus("Status", models.InputStatus.from_dict(fields)))
unset = dict.fromkeys(("extra", "labels", "codes", "card", "mark", "nothing"))
assert status.to_dict() == fields | unset | {"parts": []}, status

# A workflow is started, and its result is fetched with the same token.
start = models.RequestCheckoutCheckout("checkout", models.InputCheckout("bob", 5), token="checkout/1", call=True)
assert isinstance(send_to_checkout.sync("1", client=client, body=start), models.TakenMessage)
assert send_to_checkout.sync("1", client=client, body=start, wait="60s").reply == models.OutputAccepted(5, "accepted")

waiting = models.RequestQueueQueue("queue", models.InputQueue())
assert isinstance(send_to_queue.sync("1", client=client, body=waiting, wait="0s"), models.PendingQueue)

page = post_agents_find.sync(client=client, body=models.PostAgentsFindBody("till", fields=["cents"]))
assert [agent.agent for agent in page.agents] == ["till/ann", "till/bob"], page
assert page.agents[1].fields["cents"] == 5
assert page.taken_at_ms > 2**32
assert get_status.sync(client=client).quorum
