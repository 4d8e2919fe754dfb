"""Kubernetes objects, and the controller's decisions about them, for tests that need no Kubernetes."""

import msgspec
from msgspec.structs import replace

from mesh.kubernetes.controller_config import ControllerConfig
from mesh.kubernetes.enrollment.index import WorkloadIndex
from mesh.kubernetes.kinds import Key
from mesh.kubernetes.objects import Metadata, Object, OwnerReference, Pod, Service
from mesh.kubernetes.resources.kinds import Resource
from mesh.kubernetes.sync.endpoints import EndpointSlice

READY = {"conditions": [{"type": "Ready", "status": "True"}]}


def namespace(name="shop", mode="node"):
    return Object(metadata=Metadata(name=name, labels={"mesh/mode": mode}))


def pod(labels=None, *, name="p", within="shop", metadata=(), status=READY, app=(), **spec):
    own = {"name": name, "namespace": within, "uid": f"uid-{name}", "labels": labels or {"tier": "a"}, **dict(metadata)}
    spec = {"serviceAccountName": "runner", "containers": [{"name": "app", **dict(app)}], **spec}
    return msgspec.convert({"metadata": own, "spec": spec, "status": status}, Pod)


def service(name, *ports, within="shop", age=0, **spec):
    own = {"name": name, "namespace": within, "creationTimestamp": f"2001-01-01T00:00:{59 - age:02}Z"}
    spec = {"selector": {"tier": "a"}, "ports": ports, "clusterIPs": ["10.96.0.9"], **spec}
    return msgspec.convert({"metadata": own, "spec": spec}, Service)


def endpoint_slice(name, *endpoints, within="shop", port=8080, labels=()):
    """Return the slice of the Service `name`. An endpoint is an address, or has all its fields."""
    own = {"name": name, "namespace": within, "labels": {"kubernetes.io/service-name": name, **dict(labels)}}
    listed = [{"addresses": [endpoint]} if isinstance(endpoint, str) else endpoint for endpoint in endpoints]
    fields = {"metadata": own, "addressType": "IPv4", "endpoints": listed, "ports": [{"port": port}]}
    return msgspec.convert(fields, EndpointSlice)


def canary(target="back", *, within="shop", **spec):
    metadata = Metadata(name="release", namespace=within, uid="uid-release")
    return Resource(metadata=metadata, spec={"targetRef": {"name": target}, **spec})


def generated(unowned, **fields):
    """Return a Service with the Canary as its owner."""
    owner = {"api_version": "flagger.app/v1beta1", "kind": "Canary", "name": "release", "uid": "uid-release", **fields}
    return replace(unowned, metadata=replace(unowned.metadata, owner_references=(OwnerReference(**owner),)))


def replica(name, labels=None, *, owner="back", template="5d8f", address="10.0.0.1", **fields):
    """Return a running pod of a Deployment. Its service account has the Deployment's name."""
    owners = {"ownerReferences": [{"kind": "ReplicaSet", "name": f"{owner}-{template}"}], **fields.pop("metadata", {})}
    own = {**(labels or {"tier": "a"}), "pod-template-hash": template}
    status = {**READY, "podIP": address}
    return pod(own, name=name, metadata=owners, status=status, serviceAccountName=owner, **fields)


class Cluster:
    """The namespace `shop`."""

    def __init__(self, *objects, **config):
        self.index = WorkloadIndex(ControllerConfig(modes=("node", "sidecar"), **config))
        self.index.set_namespace("shop", namespace())
        self.apply(*objects)

    def apply(self, *objects):
        setters = {Pod: self.index.set_pod, Service: self.index.set_service, EndpointSlice: self.index.set_slice}
        for one in objects:
            if type(one) is Object:
                self.index.set_namespace(one.key.name, one)
            else:
                setters[type(one)](one.key, one)

    def delete(self, kind, name):
        (self.index.set_pod if kind == "pod" else self.index.set_service)(Key("shop", name), None)

    def placement(self, name):
        return self.index.placements[Key("shop", name)]

    def identity(self, name):
        return self.placement(name).workload.services[0].name
