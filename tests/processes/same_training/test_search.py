"""A run with a fault ends like the same script without the fault and without slurm-ft, or stops and says why."""

import importlib.util

import pytest

from tests.processes.same_training import outcome, verdict
from tests.processes.same_training.disturbed import run_with_fault
from tests.processes.same_training.oracle import Oracle
from tests.processes.same_training.plugin import PROPERTY
from tests.processes.same_training.scenario import FIRST_SEED_OF_EXTENSIONS, LONG_SCENARIOS, parse

PACKAGES = {"keep": "torch", "trainer": "transformers", "lightning": "lightning", "peft": "peft", "hydra": "hydra"}


@pytest.fixture(scope="module")
def oracle():
    server = Oracle()
    yield server
    server.close()


def check(text, oracle, folder, node):
    scenario = parse(text)
    for feature in (scenario.front, scenario.tuning, scenario.directory):
        if feature in PACKAGES and not importlib.util.find_spec(PACKAGES[feature]):
            pytest.skip(f"needs {PACKAGES[feature]}: scripts/test --all installs it")
    print(f"scenario: {scenario}")
    print(f"script:   {folder}/run/train.py")
    print(f"replay:   pytest tests/processes/same_training/test_search.py::test_scenario --scenarios {scenario}")
    row = {"outcome": "error", "repeated": 0, "seed": text if text.isdigit() else "", "scenario": str(scenario)}
    node.user_properties.append((PROPERTY, row))

    # The oracle comes second, because it starts an unseeded script with the random states that the run has drawn.
    outcomes = run_with_fault(scenario, folder / "run", folder / "probe")
    problems = []
    for actual, edit in zip(outcomes, ("no", scenario.rerun), strict=False):
        expected = oracle.run(scenario, folder / f"oracle-{edit}", folder / "probe", actual, edit)
        check_oracle(scenario, expected, len(outcome.trainings(scenario, actual)), edit)
        problems += verdict.problems(scenario, expected, actual)

    last = outcomes[-1]
    row["repeated"] = verdict.repeated_updates(last)
    if problems:
        row["outcome"] = "wrong"
        pytest.fail("\n".join(dict.fromkeys(problems)), pytrace=False)
    row["outcome"] = verdict.harmless_outcome(scenario, last)


def check_oracle(scenario, expected, trainings, edit):
    epochs = 5 if scenario.early_stopping else 7 if edit == "longer" else 6
    assert len(expected.results) == trainings
    assert bool(expected.logs) == (scenario.logs != "none")
    assert len(outcome.updates(expected)) == 4 * epochs * scenario.ranks * trainings


def test_scenario(scenario_text, oracle, tmp_path, request):
    check(scenario_text, oracle, tmp_path, request.node)


@pytest.mark.long
@pytest.mark.parametrize("text", LONG_SCENARIOS)
def test_fixed_scenario(text, oracle, tmp_path, request):
    check(text, oracle, tmp_path, request.node)


@pytest.mark.long
@pytest.mark.parametrize("number", range(30))
def test_new_seed(number, search_seed, oracle, tmp_path, request):
    check(str(FIRST_SEED_OF_EXTENSIONS + search_seed), oracle, tmp_path, request.node)
