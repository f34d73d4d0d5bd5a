"""Reads the product's Containerfile, so that the test's image has the same packages, programs and environment."""

import re
from dataclasses import dataclass

from .common import REPOSITORY, Failure, expect

PATH = REPOSITORY / "deploy/kubernetes/Containerfile"


@dataclass(frozen=True)
class Containerfile:
    suite: str
    packages: list[str]
    programs: list[str]
    environment: list[str]

    @staticmethod
    def read() -> "Containerfile":
        text = PATH.read_text().replace("\\\n", " ")

        def words(pattern: str) -> list[str]:
            return " ".join(re.findall(pattern, text, re.MULTILINE)).split()

        instructions = words(r"^([A-Z]+) ")
        if [word for word in instructions if word not in ("ENV", "LABEL")] != ["FROM", "RUN", "COPY"]:
            raise Failure(f"{PATH} has the instructions {instructions}; add support for them to {__file__}")
        suites = words(r"^FROM debian:([a-z]+)-slim$")
        expect(suites, f"{PATH} is not based on debian:SUITE-slim; add support for its base to {__file__}")
        return Containerfile(
            suite=suites[0],
            packages=words(r"--no-install-recommends ([^&]+)&&"),
            programs=words(r"^COPY (.+) /usr/bin/$"),
            environment=words(r"^ENV (.+)$"),
        )
