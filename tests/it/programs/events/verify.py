"""Verifies and parses recorded webhook requests, and prints the types of their events."""

import json
import sys
from pathlib import Path

from cloudevents.core.formats.json import JSONFormat
from cloudevents.core.v1.event import CloudEvent
from standardwebhooks import Webhook, WebhookVerificationError

webhook, types = Webhook(sys.argv[1]), set()
for request in json.loads(Path(sys.argv[2]).read_bytes()):
    body, headers = request["body"], request["headers"]
    assert headers["content-type"] == "application/cloudevents-batch+json"
    for member in webhook.verify(body, headers):
        event = JSONFormat().read(CloudEvent, json.dumps(member))
        assert (event.get_id(), event.get_extension("node")) == (member["id"], "n1")
        assert abs(event.get_time().timestamp() - int(headers["webhook-timestamp"])) < 300
        assert event.get_subject()
        assert event.get_type() == "tollgate.checkpoint" or event.get_data()["limit"] == "quota"
        types.add(event.get_type())
    try:
        webhook.verify(body + " ", headers)
    except WebhookVerificationError:
        continue
    raise SystemExit("a changed body was accepted")
print(*sorted(types))
