"""A scenario is a training script and one fault. A seed draws both."""

import dataclasses
import random
from dataclasses import dataclass

CI_SEEDS = (215, 358, 367, 558, 584, 644, 839, 1110, 1288)
"""test_scenarios.py checks what these cover. Choose them again after a change to the fields of `Scenario`."""


def choice(*values):
    """Declares a field. The first value is its default, and a repeated value is drawn more often."""
    return dataclasses.field(default=values[0], metadata={"values": values})


def sometimes():
    return choice(False, False, True)


@dataclass(frozen=True)
class Scenario:
    front: str = choice("keep", "trainer", "lightning")
    ranks: int = choice(2, 2, 2, 1)
    fsdp: bool = choice(False, False, False, True)
    unseeded: bool = sometimes()  # the initial weights, also frozen ones, the split and dropout
    tuning: str = choice("full", "full", "frozen", "unfreeze", "peft")
    dropout: bool = choice(False, True)
    accumulation: int = choice(1, 1, 2)
    stream: bool = sometimes()
    early_stopping: bool = sometimes()
    best_model: bool = sometimes()
    save_steps: int = choice(4, 4, 3, 3, 0)
    resumes: bool = choice(False, True)  # the script looks for a checkpoint in its output directory
    careful: bool = sometimes()  # a loop's own checkpoints have its RNG state, and it writes a final one
    guard: bool = sometimes()  # the script refuses an output directory that has files but no checkpoint
    logs: str = choice("none", "csv", "versioned")  # Lightning numbers the directory of a versioned log
    directory: str = choice("fixed", "fixed", "dated", "hydra")
    several: str = choice("no", "no", "loop", "shell")  # two trainings in one command
    stages: bool = sometimes()  # the second training starts from the weights of the first
    skips_finished: bool = choice(False, True)
    shared_directory: bool = sometimes()
    edited_config: bool = sometimes()  # the user edits it just before the fault

    scope: str = choice("none", *["rank", "all", "job"] * 4)
    phase: str = choice("step", "step", "startup", "evaluation", "save", "after")
    step: int = choice(10, *range(1, 18))  # the first evaluation or save from this step on fails
    rank: int = choice(0, 1)
    training: int = choice(0, 1)

    @property
    def trainings(self):
        return ["first"] if self.several == "no" else ["first", "second"]

    @property
    def config_file(self):
        return "config.yaml" if self.directory == "hydra" else "config.json"

    def conflicts(self):
        """Returns why nobody would write this script, or why its fault cannot happen."""
        single = self.several == "no"
        rules = {
            "there is no such rank": self.rank >= self.ranks,
            "there is no such training": self.training >= len(self.trainings),
            "one rank is all ranks": self.scope == "all" and self.ranks == 1,
            "stages, skips_finished and shared_directory need several": single
            and (self.stages or self.skips_finished or self.shared_directory),
            "fsdp needs two ranks": self.fsdp and self.ranks == 1,
            "Trainer shards only on an accelerator": self.fsdp and self.front == "trainer",
            "fsdp needs tuning=full and no best_model": self.fsdp and (self.tuning != "full" or self.best_model),
            "peft needs front=trainer": self.tuning == "peft" and self.front != "trainer",
            "careful needs front=keep": self.careful and self.front != "keep",
            "versioned logs need front=lightning": self.logs == "versioned" and self.front != "lightning",
            "guard needs resumes": self.guard and not self.resumes,
            "the second training would resume the first": self.shared_directory and self.resumes,
            "last_save() does not say which training saved": self.front == "keep"
            and not (single or self.resumes or self.save_steps == 0),
            "resumes and phase=save need save_steps": not self.save_steps and (self.resumes or self.phase == "save"),
            "Trainer's best model needs save_steps=4": self.front == "trainer"
            and self.best_model
            and self.save_steps != 4,
            "only rank 0 of Lightning saves": self.front == "lightning" and self.phase == "save" and self.rank > 0,
            "a later process reads the edited config without any fault": self.edited_config
            and self.several == "shell"
            and self.training == 0,
        }
        return [reason for reason, applies in rules.items() if applies]

    def __str__(self):
        """Returns the text from which `parse` makes this scenario."""
        words = [f"front={self.front}"]
        for field in dataclasses.fields(self)[1:]:
            value = getattr(self, field.name)
            if value != field.default:
                words.append(field.name if value is True else f"{field.name}={value}")
        return ",".join(words)


VALUES = {field.name: field.metadata["values"] for field in dataclasses.fields(Scenario)}


def draw(seed):
    generator = random.Random(seed)
    # These are drawn once, or the values with the fewest conflicts would crowd out the others.
    fixed = {name: generator.choice(VALUES[name]) for name in ("front", "several", "scope", "phase")}
    while True:
        scenario = Scenario(**{name: generator.choice(values) for name, values in VALUES.items()} | fixed)
        if not scenario.conflicts():
            return scenario


def parse(text):
    """Reads a seed, fields, or both: `12`, `front=trainer,stream,scope=job` or `12,scope=none`."""
    words = text.split(",")
    scenario = draw(int(words.pop(0))) if words[0].isdigit() else Scenario()
    for word in words:
        name, _, value = word.partition("=")
        if name not in VALUES:
            raise ValueError(f"{text}: {name!r} is none of {', '.join(VALUES)}")
        allowed = {str(item).lower(): item for item in VALUES[name]}
        value = value or "true"
        if value not in allowed:
            raise ValueError(f"{text}: {name} must be one of {', '.join(allowed)}")
        scenario = dataclasses.replace(scenario, **{name: allowed[value]})
    if conflicts := scenario.conflicts():
        raise ValueError(f"{text}: {'; '.join(conflicts)}")
    return scenario
