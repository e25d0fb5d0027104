"""Always fails with the same exception."""


def load(path: str) -> None:
    raise FileNotFoundError(f"no such data set: {path}")


load("tokens.bin")
