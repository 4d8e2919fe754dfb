"""The mutating admission webhook, which adds the sidecar to new pods."""

import secrets
from typing import Final

import msgspec
import trio

from agent.common.http.request import ApiRequest, ApiResponse, Route, json_response
from agent.integrations.kubernetes.client import ApiError
from agent.integrations.kubernetes.context import Context
from mesh.errors import ConfigError, InvalidRequest, Unreachable
from mesh.kubernetes.injection.admission import Request, Review, admit_response, reject_response
from mesh.kubernetes.injection.pod import Injection, Injector
from mesh.kubernetes.kinds import NAMESPACE, Key
from mesh.kubernetes.objects import Object
from mesh.kubernetes.pod_settings.values import name

_REVIEW_BYTES_MAX: Final = 4 << 20  # the API server accepts objects of up to 3 MiB
_LOOKUPS_MAX: Final = 4  # concurrent reads from the API server, since callers are not authenticated


class Webhook:
    """The handler of admission reviews for pods. It has no side effects."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._lookups = trio.Semaphore(_LOOKUPS_MAX)

    def route(self) -> Route:
        """Return the route that the chart's MutatingWebhookConfiguration names."""
        return Route("POST", "/inject", self._review, body_bytes_max=_REVIEW_BYTES_MAX)

    async def _review(self, http_request: ApiRequest) -> ApiResponse:
        try:
            request = msgspec.json.decode(http_request.body, type=Review).request
            name(request.namespace)
        except (msgspec.DecodeError, ConfigError, RecursionError) as error:
            raise InvalidRequest(f"the body is not an AdmissionReview for a pod: {error}") from error
        try:
            return json_response(admit_response(request, await self._injection(request)))
        except (ConfigError, ApiError, Unreachable, OSError, RecursionError) as error:
            return json_response(reject_response(request, f"cannot add Mesh's sidecar: {error}"))

    async def _injection(self, request: Request) -> Injection:
        config, key = self._context.config, Key("", request.namespace)
        injector = Injector(config, await trio.Path(config.tls_dir, "ca.crt").read_text())  # it can be replaced
        if namespace := self._context.namespaces.objects.get(key):
            injection = injector.inject(request.object, namespace, secrets.token_hex(16))
            if injection.spec is not None:
                return injection
        # The cache may lack a label that was set a moment ago, and a selected pod must not start without a sidecar.
        async with self._lookups:
            namespace = await self._context.kube.get(NAMESPACE, key, Object)
        if namespace is None:
            raise ConfigError(f"the namespace {request.namespace} does not exist")
        return injector.inject(request.object, namespace, secrets.token_hex(16))
