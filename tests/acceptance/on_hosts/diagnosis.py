"""What an operator sees on the server: the findings of `mesh check`, and the health summary of the web UI."""

import json
import os
import subprocess
from pathlib import Path

import msgspec

from tests.acceptance.findings import shown_findings
from tests.acceptance.hosts import MeshHostShop
from tests.packages.machines import ROOT

RECORDS = ROOT / ".results/acceptance/hosts/drills"


class Diagnosis(msgspec.Struct, frozen=True, kw_only=True):
    findings: list[dict]  # problems and hints, in the order of `mesh check`
    summary: str
    traffic: dict
    load_average: float

    def save(self, name: str, at_s: float) -> None:
        RECORDS.mkdir(exist_ok=True, parents=True)
        with (RECORDS / f"{name}.jsonl").open("a") as file:
            print(json.dumps({"at_s": round(at_s), **msgspec.structs.asdict(self)}), file=file)


def read(shop: MeshHostShop, path: str) -> dict:
    token = "--oauth2-bearer $(cat /var/lib/mesh/host-token)"
    return json.loads(shop.server.require(f"curl -fsS {token} '127.0.0.1:8500/v1/mesh/{path}'"))


def diagnose(shop: MeshHostShop) -> Diagnosis:
    findings = sorted(shown_findings(shop.check_on(shop.server.name)), key=lambda finding: finding["Rank"])
    answers = {"health": read(shop, "health")}
    script = Path(__file__).with_name("ui_summary.mjs")
    summary = subprocess.check_output(["node", script], input=json.dumps(answers), text=True, timeout=60).strip()
    return Diagnosis(
        findings=findings, summary=summary, traffic=answers["health"]["Traffic"], load_average=os.getloadavg()[0]
    )


def identity(finding: dict) -> tuple[str, str, str]:
    return finding["Code"], finding["Name"], finding["Qualifier"]


def is_suspect(finding: dict) -> bool:
    return "likely root cause" in finding["Text"]


def describe(finding: dict) -> str:
    return f"{finding['Result']} {finding['Code']}: {finding['Name']}: {finding['Text']} -> {finding['Fix']}"
