"""A scenario is a training script and one fault. A seed draws both."""

import dataclasses
import random
from dataclasses import dataclass

CI_SCENARIOS = (
    "215,differ=lr,named,every_step",
    "644,skips_finished=false,fault=stop",
    "1288,callback=swa,step=14",
    "front=keep,unseeded,save_steps=0,several=loop,scope=all,search",
)
"""test_scenarios.py checks what these cover. A change to a field that is no extension gives the seeds new meanings."""
LONG_SCENARIOS = (
    "358,extra_state",
    "367",
    "558,differ=lr,extra_state",
    "839,rerun=edited",
    "1110,rank=0,only_model",
    "584",
    "644",
    "770001",
    "770016",
    "1000005",
    "1000064",
    "front=keep,scope=rank,rank=1,fault=sick",
    "front=trainer,scope=rank,fault=sick",
    "front=keep,save_steps=0,scope=job,fault=stops",
    "front=lightning,scope=job,fault=stops",
    "front=keep,fsdp,save_steps=0,scope=job,fault=shrink",
    "front=keep,fsdp,save_steps=0,scope=job,fault=stop",
    "front=keep,fsdp,save_steps=0,scope=job,fault=stops,every_step",
    "front=keep,fsdp,scope=rank,rank=1,fault=sick,every_step",
    "front=trainer,scope=job,fault=grow",
    "front=keep,save_steps=0,several=loop,scope=job,fault=stop,search",
    "front=keep,save_steps=0,rerun=edited",
    "front=keep,save_steps=0,rerun=longer",
    "front=trainer,several=loop,rerun=unchanged",
    "front=trainer,ranks=1,rerun=longer",
    "front=trainer,unseeded,several=loop,scope=rank,search",
    "front=trainer,several=loop,shared_directory,scope=rank,training=1,differ=loss",
    "front=lightning,scope=rank,rank=1,extra_state",
    "front=lightning,ranks=1,scope=job,fault=stop,callback=backbone",
)
"""The values and combinations that `scripts/test --all` lacks."""
FIRST_SEED_OF_EXTENSIONS = 1_000_000


def choice(*values):
    """Declares a field. The first value is its default, and a repeated value is drawn more often."""
    return dataclasses.field(default=values[0], metadata={"values": values})


def sometimes():
    return choice(False, False, True)


def extension(*values):
    """Declares a field that keeps its default in the seeds below `FIRST_SEED_OF_EXTENSIONS`."""
    return dataclasses.field(default=values[0], metadata={"values": values, "is_extension": True})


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

    # stop:   `slurm-ft stop`, and a resubmission
    # stops:  three stops that find a rank in a slow step, the last two in the first step after the resume
    # shrink: a stop, a resubmission on one rank, and one on the original two. grow has three ranks instead of one
    # sick:   the rank raises an error, and from then on does so in every step on its node. The run has a spare
    fault: str = extension("kill", "stop", "stops", "shrink", "grow", "sick")
    # What the user changes before resubmitting the run that has ended with code 0: nothing, the epochs or the loss.
    rerun: str = extension("no", "no", "no", "no", "unchanged", "longer", "edited")
    search: bool = extension(False, True)  # the loop takes trials from a database, and a killed one never returns
    differ: str = extension("seed", "loss", "lr")  # all that differs between two trainings, besides the directory
    named: bool = extension(False, True)  # keep(name=...), which is shared if the directory is
    extra_state: bool = extension(False, False, True)  # a module has get_extra_state
    only_model: bool = extension(False, False, True)  # save_only_model, save_total_limit and --save-every
    callback: str = extension("none", "none", "swa", "backbone")
    every_step: bool = extension(False, True)  # --keeper snapshot. By default, snapshots are spaced by their cost

    @property
    def trainings(self):
        """A search adds a trial for each one that is killed."""
        if self.search:
            return ["trial-1", "trial-2"]
        return ["first"] if self.several == "no" else ["first", "second"]

    @property
    def other_ranks(self):
        """The size of the resubmission that has another number of ranks, if there is one."""
        return {"shrink": 1, "grow": 3}.get(self.fault)

    @property
    def stop_finds_rank_held(self):
        """Whether the rank stays held during a stop. Otherwise it goes on, and can write the requested checkpoint."""
        return self.fault == "stops" or (self.fault == "stop" and self.phase in ("startup", "after"))

    @property
    def has_frozen_weights(self):
        return self.tuning != "full" or self.callback == "backbone"

    @property
    def is_unnamed(self):
        return self.front == "keep" and not self.named

    @property
    def shares_name(self):
        return self.shared_directory or self.is_unnamed

    @property
    def is_indistinguishable(self):
        """Whether the trainings share their name, hyperparameters, seed, arguments and environment variables."""
        has_own_seed = self.differ == "seed" and not self.unseeded and self.front != "trainer"  # Trainer sets its own
        differs_visibly = self.search or self.differ == "lr" or has_own_seed
        return self.several == "loop" and self.shares_name and not differs_visibly

    @property
    def config_file(self):
        return "config.yaml" if self.directory == "hydra" else "config.json"

    def conflicts(self):
        """Returns why nobody would write this script, or why its fault cannot happen."""
        rules = self.basic_rules() | self.script_rules() | self.fault_rules() | self.rerun_rules()
        return [reason for reason, applies in rules.items() if applies]

    def basic_rules(self):
        """A change to these gives existing seeds another meaning."""
        single = self.several == "no"
        return {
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

    def script_rules(self):
        is_plain_loop = self.several == "loop" and not (self.stages or self.skips_finished)
        return {
            "search needs several=loop, without stages and skips_finished": self.search and not is_plain_loop,
            "differ needs several, and no search": self.differ != "seed" and (self.several == "no" or self.search),
            "named needs front=keep": self.named and self.front != "keep",
            "every_step needs fsdp": self.every_step and not self.fsdp,
            "PEFT saves only its adapter": self.extra_state and self.tuning == "peft",
            "only_model needs front=trainer and save_steps": self.only_model
            and (self.front != "trainer" or not self.save_steps),
            "callback needs front=lightning and no fsdp": self.callback != "none"
            and (self.front != "lightning" or self.fsdp),
            "the callback freezes the backbone itself": self.callback == "backbone" and self.tuning != "full",
            "DDP does not reduce the gradients of an unfrozen backbone": self.callback == "backbone" and self.ranks > 1,
        }

    def fault_rules(self):
        is_stop = self.fault not in ("kill", "sick")
        holds_again = is_stop and self.fault != "stop"
        has_steps_left = self.phase not in ("startup", "after") and self.step <= 12
        return {
            "only rank 0 saves only the model": self.only_model and self.phase == "save" and self.rank > 0,
            "a stop needs scope=job": is_stop and self.scope != "job",
            "a resubmission reads the edited config": self.edited_config and (is_stop or self.rerun != "no"),
            "stops, shrink and grow need a fault in the first 12 steps": holds_again and not has_steps_left,
            "a stopped trial never resumes": holds_again and self.search,
            "shrink and grow need two ranks and one training": self.other_ranks
            and (self.ranks == 1 or self.several != "no"),
            "the loop's own shards fit only two ranks": self.other_ranks
            and self.front == "keep"
            and self.fsdp
            and self.save_steps,
            "sick needs scope=rank": self.fault == "sick" and self.scope != "rank",
            "sick needs two ranks that slurm-ft starts": self.fault == "sick"
            and (self.ranks == 1 or self.several == "shell"),
            "sick needs a step after the fault": self.fault == "sick" and self.phase == "after",
        }

    def rerun_rules(self):
        asks_to_resume = self.resumes or (self.front == "keep" and self.save_steps > 0)
        ends_with_other_weights = self.callback == "swa" or (self.front == "trainer" and self.best_model)
        resumes_inexactly = self.resumes and self.only_model
        cannot_extend = self.early_stopping or self.stages or ends_with_other_weights or resumes_inexactly
        return {
            "the rerun would skip every training": self.rerun != "no" and (self.search or self.skips_finished),
            "the edited script would ask for the old model": self.rerun == "edited" and asks_to_resume,
            "more epochs would not equal one longer run": self.rerun == "longer" and cannot_extend,
        }

    def __str__(self):
        """Returns the text from which `parse` makes this scenario."""
        words = [f"front={self.front}"]
        for field in dataclasses.fields(self)[1:]:
            value = getattr(self, field.name)
            if value != field.default:
                words.append(field.name if value is True else f"{field.name}={value}")
        return ",".join(words)


VALUES = {field.name: field.metadata["values"] for field in dataclasses.fields(Scenario)}
EXTENSIONS = [field.name for field in dataclasses.fields(Scenario) if "is_extension" in field.metadata]
THEMES = (
    {"fault": "stop", "scope": "job"},
    {"fault": "stops", "scope": "job"},
    {"fault": "shrink", "scope": "job"},
    {"fault": "grow", "scope": "job"},
    {"fault": "sick", "scope": "rank"},
    {"rerun": "unchanged"},
    {"rerun": "longer"},
    {"rerun": "edited"},
    {"search": True},
    {"several": "loop", "shared_directory": True},
    {"several": "loop", "skips_finished": True},
    {"several": "shell"},
    {"front": "trainer", "only_model": True},
    {"front": "lightning", "callback": "swa"},
    {"front": "lightning", "callback": "backbone"},
)


def draw(seed):
    return draw_basic(seed) if seed < FIRST_SEED_OF_EXTENSIONS else draw_extended(seed)


def draw_extended(seed):
    generator = random.Random(seed)
    # Some extensions conflict with most scripts, so consecutive seeds insist on each of them in turn.
    fixed = {"front": generator.choice(VALUES["front"])} | THEMES[seed % len(THEMES)]
    free = [name for name in VALUES if name not in fixed and name != "every_step"]

    def redraw(scenario, names):
        return dataclasses.replace(scenario, **{name: generator.choice(VALUES[name]) for name in names})

    # Drawing all fields again after each conflict would take thousands of tries.
    scenario = redraw(Scenario(**fixed), free)
    while conflicts := scenario.conflicts():
        other = redraw(scenario, generator.sample(free, 4))
        if len(other.conflicts()) <= len(conflicts):
            scenario = other
    # This comes last, so that a seed gives the same script and fault in both modes.
    return redraw(scenario, ["every_step"]) if scenario.fsdp else scenario


def draw_basic(seed):
    generator = random.Random(seed)
    # These are drawn once, or the values with the fewest conflicts would crowd out the others.
    fixed = {name: generator.choice(VALUES[name]) for name in ("front", "several", "scope", "phase")}
    while True:
        drawn = {name: generator.choice(values) for name, values in VALUES.items() if name not in EXTENSIONS}
        scenario = Scenario(**drawn | fixed)
        if not any(scenario.basic_rules().values()):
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
