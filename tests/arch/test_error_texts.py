"""Code reacts to an error's class, code, position or path, and to a problem's cause.

Only `error_texts.py` and the `READERS` interpret messages, and only those that arrive without a typed field.
`tests/e2e/test_check_causes.py` shows that rewording changes no finding. Two places that this test cannot see read a
message only to mark a line: `keys_named` for config entries, and `faultsOf` in the web UI's editor.
"""

import ast
import hashlib
import re
from collections.abc import Collection, Iterator
from pathlib import Path

import pytest

from agent.common.parsing import error_texts
from mesh.ca.key_pairs import KEY_MISMATCH
from mesh.model.addresses.discovered import PROOF_PREFIX
from mesh.model.security.users import ADDED_MARK
from mesh.rules.gateways import reports
from mesh.rules.resources.validity import LEFT_OUT
from mesh.workloads.compose_override import MARK

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
FALLBACK = Path(error_texts.__file__)
READERS = {
    "agent/cli/diagnosis/chat_services.py",  # the log of Apprise
    "mesh/parsing/json_faults.py",  # the messages of Python's JSON parser
    "agent/migrations/data_dir.py",  # this and the next three read old stored data
    "agent/migrations/root/units.py",
    "mesh/state/migrations/resources.py",
    "mesh/state/migrations/causes.py",
    "mesh/proxy/retries/sidecar_errors.py",  # the responses of Envoy, and of a peer's sidecars
}

# The expressions that hold a message, by the names that the sources use for them.
MESSAGE = re.compile(
    r"(str\((error|refusal|failure)\)|(error|failure)\.(body|text|problem|part|args\b.*)|response\.(text|body)"
    r"|.*(\[|\.get\()'(Output|What|Message)'[^.]*"
    r"|(\w+\.)*(reason|problem|why|message|stderr|note|warning|rejection|denial|output|advice|fix|\w+_error))"
    r"(\.(lower|strip)\(\))*"
)
WORDS = re.compile(r"[A-Za-z]{2} [a-z]{2}")
STRING_TESTS = {"startswith", "endswith", "find", "rfind", "index", "count"}
SPLITS = {"partition", "rpartition", "split", "rsplit"}
PATTERN_TESTS = {"compile", "search", "match", "fullmatch", "findall", "finditer"}

# Do not add to this list for one of Mesh's own messages: give it a code or a cause.
EXCEPTIONS = {
    # Other software, which has only texts: httptools, OpenSSL, urllib3, protobuf, Compose and nft
    "_GIT_SWITCH in str(error)",
    "'HTTP version' in str(error)",
    "part in reason",
    "'HANDSHAKE_FAILURE' not in reason",
    "_CAUSE.search(str(error))",
    "reason.rpartition('Failed to parse ')",
    "'Operation not permitted' in result.stderr",
    "'Permission denied' in result.stderr",
    "f'table inet {self._table}' in (await self._call(lambda: run_nft('list', 'tables'))).splitlines()",
    "f'table inet {table}' not in run_nft('list', 'tables').splitlines()",
    "re.search('ip daddr != ([0-9./]+) ', _nft('list', 'table', 'inet', table_name(proxy_id)))",
    # Only to avoid repeating the address
    "name in str(error)",
    # Formats that other releases read and write, whose wording a test below fixes
    "KEY_MISMATCH in problem",
    "rule.description.startswith(ADDED_MARK)",
    "rule.get('Description', '').startswith(ADDED_MARK)",
    "check.notes.startswith(PROOF_PREFIX)",
    "LEFT_OUT in note",
    "note.partition(LEFT_OUT)",
    "MARK in read_text(override)",
    "MARK not in read_text(override)",
    "MARK in former",
    "line.rstrip().endswith(MARK)",
    # A whole note, which the same process has set from the same constant
    "UNREADABLE in document.notes",
    "UNREADABLE not in document.notes",
    "UNREADABLE in self._document.notes",
    # The syntax of a command, wherever a fix has one
    "_COMMAND.search(row.advice)",
    # A binding rule's selector
    r"re.compile('value\\.ref matches `\\^([^`]*)\\$`')",
    # The first bytes of binary formats
    "data.startswith(MAGIC)",
    "file.peek(len(MAGIC)).startswith(MAGIC)",
    "preamble.startswith(MAGIC)",
    # Names and paths
    "_ORGANIZATION not in values(NameOID.ORGANIZATION_NAME)",
    "re.compile('(?:UID=([^,]{1,253}),)?OU=([^,]{1,63}),O=Mesh workload')",
    "permission.where == 'local handler'",
    "context.command_path == 'mesh agent'",
    "name == 'standard input'",
}


def interpreted(tree: ast.AST, phrases: Collection[str] = ()) -> Iterator[ast.expr]:
    """Yield the expressions that search a message, or search anything for words, or compare it with words.

    `phrases` are the names of the constants that hold several words.
    """
    for node in ast.walk(tree):
        texts: list[ast.expr] = []
        wanted: list[ast.expr] = []
        if isinstance(node, ast.Compare) and isinstance(node.ops[0], ast.In | ast.NotIn):
            texts, wanted = node.comparators, [node.left]
        elif isinstance(node, ast.Compare) and any(map(_has_words, (node.left, *node.comparators))):
            yield node
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
            texts = [node.func.value] if node.func.attr in STRING_TESTS else []
            texts += node.args if node.func.attr in PATTERN_TESTS else []
            wanted = node.args[:1] if node.func.attr in STRING_TESTS | SPLITS | PATTERN_TESTS else []
        if any(MESSAGE.fullmatch(ast.unparse(one)) for one in texts) or any(_has_words(one, phrases) for one in wanted):
            yield node


def _has_words(node: ast.expr | None, phrases: Collection[str] = ()) -> bool:
    """Return True for a string of several words. One word, such as a condition's reason, is a code."""
    match node:
        case ast.Constant(value=str(text)):
            return bool(WORDS.search(text))
        case ast.Constant(value=bytes(data)):
            return bool(WORDS.search(data.decode("latin-1")))
        case ast.Call(func=ast.Attribute(value=encoded, attr="encode")):
            return _has_words(encoded, phrases)
        case ast.JoinedStr(values=parts) | ast.Tuple(elts=parts) | ast.Call(func=ast.Name("Caused"), args=parts):
            return any(_has_words(one, phrases) for one in parts)
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name in phrases
    return False


def _phrases(tree: ast.Module) -> set[str]:
    assignments = (one for one in tree.body if isinstance(one, ast.Assign | ast.AnnAssign) and _has_words(one.value))
    return {ast.unparse(one.targets[0] if isinstance(one, ast.Assign) else one.target) for one in assignments}


@pytest.fixture(scope="module")
def sources():
    paths = (path for part in ("mesh", "agent") for path in (ROOT / part).rglob("*.py") if path != FALLBACK)
    return {str(path.relative_to(ROOT)): ast.parse(path.read_text()) for path in paths}


def test_no_code_branches_on_the_text_of_a_message(sources):
    public = {name for tree in sources.values() for name in _phrases(tree) if not name.startswith("_")}
    found = {
        ast.unparse(node): path
        for path, tree in sources.items()
        if path not in READERS
        for node in interpreted(tree, public | _phrases(tree))
    }
    assert {code: path for code, path in found.items() if code not in EXCEPTIONS} == {}
    assert EXCEPTIONS - found.keys() == set()


@pytest.mark.parametrize(
    ("code", "is_found"),
    [
        ('"denied" in str(error)', True),
        ('"denied" not in error.body.lower()', True),
        ("re.search('line', str(error))", True),
        ("str(error) == 'no key'", True),
        ("one.reason.startswith('Envoy')", True),
        ("'no effect' in anything", True),
        ("anything.partition(f'{name} is left out')", True),
        ("re.compile('^Envoy rejected')", True),
        ("_GONE = 'is gone'; anything.endswith((_GONE,))", True),
        ("body.startswith(b'no healthy upstream')", True),
        ("_GONE = 'is gone'; body.startswith(_GONE.encode())", True),
        ("name in check['Output']", True),
        ("condition.reason == 'Pending'", False),
        ("error.code == Code.NO_LEADER", False),
    ],
)
def test_the_ways_to_read_a_message_are_recognized(code, is_found):
    tree = ast.parse(code)
    assert any(interpreted(tree, _phrases(tree))) is is_found


def test_diagnosis_uses_no_regular_expressions(sources):
    """A table of patterns would hide from the test above."""
    folders = ("mesh/diagnosis/checks/", "agent/diagnosis/", "agent/cli/diagnosis/", "agent/cli/setup/status.py")
    imports = ((path, ast.unparse(one)) for path in sources if path.startswith(folders) for one in sources[path].body)
    users = {path for path, code in imports if code == "import re" or code.startswith("from re ")}
    assert users == {
        "agent/diagnosis/explain/decision_text.py",  # reads the names of rules, as in access logs
        "agent/cli/diagnosis/chat_services.py",  # this and the next only deliver findings
        "agent/cli/diagnosis/receivers.py",
    }


def test_the_patterns_for_consuls_texts_never_change():
    tree = ast.parse(FALLBACK.read_text())
    docstrings = {one.value for one in ast.walk(tree) if isinstance(one, ast.Expr)}
    strings = (one.value for one in ast.walk(tree) if isinstance(one, ast.Constant) and one not in docstrings)
    digest = hashlib.sha256("\n".join(sorted({one for one in strings if isinstance(one, str)})).encode()).hexdigest()
    assert digest[:16] == "2e6b972c291d06a2", "give a new message a code or a cause, and leave the patterns"


def test_a_text_is_parsed_only_if_no_code_or_cause_came_with_it(sources):
    parsers = {"code_of_text", "source_of_text"}

    def is_unguarded(call):
        name = getattr(call.func, "id", "") or getattr(call.func, "attr", "")
        return name in parsers or (name == "cause_of" and len(call.args) > 1 and not call.keywords)

    found = set()
    for path, tree in sources.items():
        if path in READERS or not re.search("error_texts|sidecar_errors", (ROOT / path).read_text()):
            continue
        nodes = list(ast.walk(tree))
        fallbacks = {one.values[-1] for one in nodes if isinstance(one, ast.BoolOp) and isinstance(one.op, ast.Or)}
        found |= {path for one in nodes if isinstance(one, ast.Call) and one not in fallbacks and is_unguarded(one)}
    assert found == {
        "agent/migrate/target/__init__.py",  # Consul
        "agent/api/operations/keyring.py",  # Serf's key responses
    }


def test_the_output_of_a_check_is_read_from_the_api_only_to_show_it(sources):
    def reads_output(node):
        match node:
            case ast.Subscript(slice=ast.Constant("Output")):
                return True
            case ast.Call(func=ast.Attribute(attr="get"), args=[ast.Constant("Output"), *_]):
                return True
        return False

    found = {path for path, tree in sources.items() if any(map(reads_output, ast.walk(tree)))}
    assert found - READERS == {"agent/cli/service_mesh/gateway.py"}


def test_the_texts_that_other_releases_read_keep_their_wording():
    """These mark lines of check outputs, stored notes and RPC failures, so they are formats and not messages."""
    assert (reports.STARTING, reports.LISTENING, reports.NO_LISTENERS, reports.CHALLENGES, reports.CERTIFICATE) == (
        "The gateway is starting", "Listening on", "No listeners", "Has the ACME challenges", "Has the certificate",
    )  # fmt: skip
    assert MARK == "  # added by mesh compose"
    assert (LEFT_OUT, KEY_MISMATCH) == (" is left out: ", "tls: private key does not match public key")


def test_the_web_ui_does_not_branch_on_the_text_of_a_message():
    message = r"(?:\bmessage|\.(?:Message|Reason|Problem|Why|Output|Text|Advice|Notes))"
    words = r"[\"`/][^\"`/]*[A-Za-z]{2} [A-Za-z]{2}"
    search, test = r"\.(?:includes|startsWith|endsWith|match|search|indexOf)\(", r"\.(?:test|exec)\("
    searches = re.compile(
        rf"{message}\??{search}|{test}[\w.?]*{message}|(?:{search}|[=!]== ){words}|{words}[^/]*/\w*{test}"
    )
    samples = ("error.message.includes(x)", 'x === "no leader"', "/no leader/.test(x)", "FAULT.exec(one.Reason)")
    assert all(map(searches.search, samples))
    lines = (line for path in (ROOT / "agent/ui").rglob("*.js") for line in path.read_text().splitlines())
    assert list(filter(searches.search, lines)) == []


def test_the_stored_mark_of_users_keeps_its_wording():
    assert ADDED_MARK == "Created by mesh user add"


def test_the_stored_proof_of_an_address_keeps_its_wording():
    assert PROOF_PREFIX == "The leader has reached this host at "
