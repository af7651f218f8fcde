"""Checks a file against CycloneDX' schema. Unknown keys are errors. Prints `valid`, or the error."""

import sys

from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator

with open(sys.argv[1], encoding="utf-8") as file:
    wrong = JsonStrictValidator(SchemaVersion.V1_6).validate_str(file.read())
print("valid" if wrong is None else wrong)
