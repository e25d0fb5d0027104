"""The two programs in the diff of docs/replicas.md."""

from pathlib import Path

PAGE = (Path(__file__).parents[2] / "docs" / "replicas.md").read_text()
DIFF = PAGE.partition("```diff\n")[2].partition("```")[0].splitlines()
BEFORE = "\n".join(line[1:] for line in DIFF if not line.startswith("+"))
AFTER = "\n".join(line[1:] for line in DIFF if not line.startswith("-"))
