"""The documentation is true where a machine can tell: links, commands, options, messages, generated pages."""

import importlib.util
import re
import shlex
from collections.abc import Iterator
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType

import click
import pytest
from click.testing import CliRunner

import slurm_ft
from slurm_ft import errors
from slurm_ft.cli import COMMANDS, cli
from slurm_ft.core.events import Kind
from slurm_ft.train import titan
from tests.unit.docs.project_files import FILES, PAGES, ROOT

page = pytest.mark.parametrize("path", PAGES, ids=lambda path: str(path.relative_to(ROOT)))


def prose_and_code(path: Path) -> tuple[str, list[str]]:
    """A page's text without its code, and its code: blocks (fenced or indented) and `spans`."""
    prose = []
    code = []
    fenced = False
    for line in path.read_text(encoding="utf-8").splitlines():
        if line.startswith("```"):
            fenced = not fenced
        elif fenced or line.startswith("    "):
            code.append(line.strip())
        else:
            code += re.findall(r"`([^`]+)`", line)
            prose.append(re.sub(r"`[^`]+`", "", line))
    return "\n".join(prose), code


def anchors(path: Path) -> set[str]:
    """The anchors of a page's headings, as the usual viewers make them."""
    titles = re.findall(r"^#+ (.*)$", path.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", title).strip().lower().replace(" ", "-") for title in titles}


@page
def test_every_relative_link_leads_somewhere(path: Path) -> None:
    prose, _ = prose_and_code(path)
    for target in re.findall(r"\]\(([^)]+)\)", prose):
        if re.match(r"[a-z]+:", target):
            continue
        name, _, anchor = target.partition("#")
        there = (path.parent / name).resolve() if name else path
        assert there.exists(), f"{path.name} links to {target}"
        assert not anchor or anchor in anchors(there), f"{path.name} links to {target}"


def broken_references(text: str) -> list[str]:
    """The pages and anchors of the manual that a message, a help text or a comment names in vain."""
    broken = []
    as_file = re.finditer(r"(?:\bdocs/|\b[Ss]ee )([a-z][\w-]*)\.md(?:#([\w-]+))?", text)
    as_command = re.finditer(r"`slurm-ft docs ([a-z][\w-]*)(?: ([\w-]+))?`", text)
    for match in (*as_file, *as_command):
        there = ROOT / "docs" / f"{match[1]}.md"
        if not there.exists() or (match[2] and match[2] not in anchors(there)):
            broken.append(match[0])
    return broken


def test_every_reference_to_the_manual_leads_somewhere() -> None:
    templates = ROOT.glob("sbatch_templates/*.sbatch")
    found = {
        str(path.relative_to(ROOT)): broken
        for path in {*FILES, *templates} - {Path(__file__).resolve()}
        if (broken := broken_references(path.read_text(encoding="utf-8", errors="replace")))
    }
    assert not found


def test_a_missing_page_or_anchor_is_noticed() -> None:
    text = "docs/gone.md, docs/trainer.md#try-it, docs/trainer.md#gone (see lost.md)"
    assert broken_references(text) == ["docs/gone.md", "docs/trainer.md#gone", "see lost.md"]
    text = "`slurm-ft docs gone`, `slurm-ft docs trainer try-it`, `slurm-ft docs trainer gone`"
    assert broken_references(text) == ["`slurm-ft docs gone`", "`slurm-ft docs trainer gone`"]


def test_the_page_on_jobs_has_a_complete_sbatch_script() -> None:
    text = (ROOT / "docs" / "jobs.md").read_text(encoding="utf-8")
    script = text.partition("    #!/bin/bash\n")[2].partition("\n\nAdd ")[0]
    for part in ("--no-kill", "--requeue", "--open-mode=append", "--signal=B:USR2@", "exec slurm-ft run", "--run-dir"):
        assert part in script


@pytest.mark.parametrize("name", ["trainer.md", "own-loop.md", "presets.md", "replicas.md", "titan.md"])
def test_each_kind_of_program_has_its_last_line_for_that_script(name: str) -> None:
    text = (ROOT / "docs" / name).read_text(encoding="utf-8")
    assert re.search(r"\[the sbatch script\]\(jobs\.md\).*\n\n    exec slurm-ft run .*--run-dir", text)


def command_lines(path: Path) -> Iterator[tuple[str, list[str]]]:
    """(command, words after it) for each `slurm-ft COMMAND ...` in the code of a page."""
    joined = "\n".join(prose_and_code(path)[1]).replace("\\\n", " ")
    for line in joined.splitlines():
        for match in re.finditer(r"(?:^|[\s(])slurm-ft ([a-z][\w-]*)(?!:)\b([^#;|&)]*)", line):
            try:
                words = shlex.split(match[2])
            except ValueError:
                words = match[2].split()
            yield match[1], words


def known_options(command: click.Command) -> set[str]:
    return {name for item in command.params for name in (*item.opts, *item.secondary_opts)} | {"-h", "--help"}


def check_options(command: click.Command, words: list[str], where: str) -> None:
    for word in words:
        if word == "--":
            return
        if word.startswith("-"):
            assert word.partition("=")[0] in known_options(command), f"{where}: no option {word}"


@page
def test_every_command_and_option_in_the_docs_exists(path: Path) -> None:
    for name, words in command_lines(path):
        assert name in COMMANDS, f"{path.name} names `slurm-ft {name}`"
        command = cli.get_command(click.Context(cli), name)
        assert command is not None
        check_options(command, words, f"{path.name}: slurm-ft {name}")
        if "titan" in words:
            check_options(titan.command, words[words.index("titan") + 1 :], f"{path.name}: titan")


def test_the_commands_are_looked_for_where_they_are_written(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("Use `slurm-ft stop --now`.\n\n    slurm-ft submit \\\n        --replicas 2 -- titan --steps 60\n")
    assert list(command_lines(page)) == [
        ("stop", ["--now"]),
        ("submit", ["--replicas", "2", "--", "titan", "--steps", "60"]),
    ]
    with pytest.raises(AssertionError, match="no option --now"):
        test_every_command_and_option_in_the_docs_exists(page)


def make_docs() -> ModuleType:
    loader = SourceFileLoader("make_docs", str(ROOT / "scripts" / "dev" / "make_docs"))
    spec = importlib.util.spec_from_loader("make_docs", loader)
    assert spec is not None
    module = importlib.util.module_from_spec(spec)
    loader.exec_module(module)
    return module


def test_the_pages_that_are_made_from_the_code_are_current() -> None:
    stale = make_docs().stale(ROOT / "docs")
    assert not stale, "run scripts/dev/make_docs"


def test_a_page_that_is_not_current_is_noticed(tmp_path: Path) -> None:
    module = make_docs()
    for name in module.api_names.PAGES:  # which take seconds
        del module.PAGES[name]
    for name, make in module.PAGES.items():
        (tmp_path / name).write_text(make(), encoding="utf-8")
    assert module.stale(tmp_path) == []
    (tmp_path / "commands.md").write_text("old", encoding="utf-8")
    (tmp_path / "settings.md").unlink()
    assert {path.name for path in module.stale(tmp_path)} == {"commands.md", "settings.md"}


def test_the_api_reference_covers_the_public_names_and_exceptions() -> None:
    text = "".join(path.read_text(encoding="utf-8") for path in ROOT.glob("docs/api-*.md"))
    documented = set(re.findall(r"^### `\S*\.(\w+)`$", text, re.MULTILINE))
    exceptions = {name for name, item in vars(errors).items() if hasattr(item, "exit_code")} - {"ClickException"}
    assert {*slurm_ft.__all__, *exceptions} <= documented
    assert "    shared: bool = False,\n" in text
    assert "- `shared`: Skip the check that the run folder is on a shared file system.\n" in text


@page
def test_source_files_named_in_the_docs_exist(path: Path) -> None:
    for name in prose_and_code(path)[1]:
        if re.fullmatch(r"(\w+/)+\w+\.py|scripts/[\w/.]+", name):
            assert (ROOT / name).exists() or (ROOT / "slurm_ft" / name).exists(), name


def test_the_readme_names_the_two_commands_and_they_are_there() -> None:
    text = (ROOT / "README.md").read_text(encoding="utf-8")
    for script in ("scripts/quickstart", "scripts/test"):
        assert f"    {script} " in text
        assert (ROOT / script).stat().st_mode & 0o111


def test_every_page_is_reached_from_the_readme() -> None:
    reached = set()
    left = [ROOT / "README.md"]
    while left:
        path = left.pop()
        if path in reached or path.suffix != ".md" or not path.exists():
            continue
        reached.add(path)
        targets = re.findall(r"\]\(([^)#:]+)\)", prose_and_code(path)[0])
        left += [(path.parent / target).resolve() for target in targets]
    assert not [path for path in PAGES if path.is_relative_to(ROOT / "docs") and path not in reached]
    guides = ("ARCHITECTURE.md", "CODE_INDEX.md", "CONTRIBUTING.md", "DESIGN.md")
    for name in (*guides, "scripts/README.md", "scripts/bench/README.md", "tests/README.md"):
        assert ROOT / name in reached


def test_all_tables_of_contents_have_every_page_in_one_order() -> None:
    listed = re.findall(r"^  (\S+)", CliRunner().invoke(cli, ["docs"]).stdout, re.MULTILINE)
    assert sorted(listed) == sorted(path.stem for path in (ROOT / "docs").glob("*.md"))
    readme = (ROOT / "README.md").read_text(encoding="utf-8").partition("## Documentation")[2]
    assert re.findall(r"docs/([\w-]+)\.md", readme) == listed
    assert re.findall(r"- ([\w-]+)\.md", (ROOT / "mkdocs.yml").read_text(encoding="utf-8")) == listed


def test_the_readme_lists_every_example_program():
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    listed = set(re.findall(r"\(sbatch_templates/(\w+\.py)\)", readme))
    assert listed == {path.name for path in ROOT.glob("sbatch_templates/*.py")}


def test_the_manual_has_the_changes_of_this_version_with_their_date() -> None:
    changelog = CliRunner().invoke(cli, ["docs", "changelog"]).stdout
    releases = re.findall(r"^## (\S+) \(\d{4}-\d\d-\d\d\)$", changelog, re.MULTILINE)
    assert releases[0] == slurm_ft.__version__


def test_every_kind_of_event_is_explained() -> None:
    _, code = prose_and_code(ROOT / "docs" / "run-folder.md")
    assert set(Kind) <= set(code)


FOREIGN = (
    "srun: error: ",
    "Node failure on",
    "terminate called",
    "Requested node",
    "Bypassing sacct",
    "Received a dump signal",
    "corrupted/incomplete data",
    "recvValue failed",
    "finalize() raised",
)


def test_the_messages_that_are_explained_are_those_of_the_code() -> None:
    source = "\n".join(path.read_text(encoding="utf-8") for path in ROOT.glob("slurm_ft/**/*.py"))
    source = re.sub(r'"\s*\n\s*f?"', "", source)  # a sentence over two lines
    text = (ROOT / "docs" / "troubleshooting.md").read_text(encoding="utf-8")
    unknown = []
    for cell in re.findall(r"^\| (`.*?) \| ", text, re.MULTILINE):
        for message in re.findall(r"`([^`]+)`", cell):
            for piece in re.split(r"\.\.\.|\b[14] ", message.removeprefix("warning: ")):
                if len(piece.strip(" :;,")) > 4 and not any(word in piece for word in FOREIGN):
                    unknown += [message] if piece.strip() not in source else []
    assert not unknown


def test_nothing_of_the_machine_it_was_made_on_is_in_the_files() -> None:
    # Put together here, since this file is one of those that are searched.
    places = [f"/{name}/" for name in ("work", "farm", "root")]
    hosts = [".".join(parts) for parts in (("pypi", "org"), ("files", "pythonhosted", "org"), ("deb", "debian", "org"))]
    wanted = re.compile("|".join(re.escape(word) for word in (*places, *hosts, "index" + "-url")))
    found = []
    for path in FILES:
        for number, line in enumerate(path.read_text(encoding="utf-8", errors="replace").splitlines(), 1):
            if wanted.search(line):
                found.append(f"{path.relative_to(ROOT)}:{number}: {line.strip()[:80]}")
    assert not found
