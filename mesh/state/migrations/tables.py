"""The parts of the store that the steps change."""

from typing import Protocol

from mesh.state.catalog import Catalog
from mesh.state.config import ConfigTable
from mesh.state.intentions import IntentionTable
from mesh.state.replicas import ReplicaTable


class Tables(Protocol):
    """A `Store`, which itself imports the steps."""

    catalog: Catalog
    config: ConfigTable
    intentions: IntentionTable
    replicas: ReplicaTable

    @property
    def cluster_id(self) -> str: ...
