"""The output of `run`."""


def heading(text: str) -> None:
    print(f"\n{text}", flush=True)


def row(what: str, figure: object) -> None:
    print(f"{what:<62}{figure!s:>10}", flush=True)
