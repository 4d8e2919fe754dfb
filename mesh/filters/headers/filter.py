"""The filter that changes a response's headers. The router changes a request's, with its rewrites (`rewritten`)."""

from mesh.filters.base import Call, HttpFilter
from mesh.http.head import ResponseHead


def _edit(call: Call, head: ResponseHead) -> ResponseHead:
    edits, context = call.response_edits, call.context
    assert edits is not None
    if context is not None:
        context.request = call.forwarded
        context.response_status = head.status
        context.upstream_host = call.upstream_host
    return head.with_headers(edits.apply(head.headers, context, call.forwarded.headers))


class ResponseHeaderFilter(HttpFilter):
    """The response header changes of a route and of the target that it has chosen."""

    def on_request(self, call: Call) -> bool:
        if call.response_edits is not None:
            call.header_hooks += (_edit,)
        return True
