"""The shop's entry point. It has no tracing code: `opentelemetry-instrument` adds that."""

import flask
import requests

app = flask.Flask(__name__)


def call(method, service, path, body=None):
    response = requests.request(method, f"http://{service}:9898{path}", data=body, timeout=30)
    response.raise_for_status()
    return response.text


@app.post("/orders/<order>")
def place_order(order):
    call("POST", "cart", f"/cache/{order}", order)
    results = {service: call("POST", service, "/echo", order) for service in ("search", "payments", "checkout")}
    return results | {"cart": call("GET", "cart", f"/cache/{order}")}
