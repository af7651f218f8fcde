# Checks an object against its custom resource definition. Unknown keys are errors.
# Arguments: the file of the definition (YAML) and that of the object (JSON). Prints `valid`, or the errors.
import json
import sys

import jsonschema
import yaml


def strict(schema):
    """The same schema, without room for a key that nobody defined."""
    if isinstance(schema, list):
        return [strict(part) for part in schema]
    if not isinstance(schema, dict):
        return schema
    known = {key: strict(value) for key, value in schema.items()}
    lax = known.get("x-kubernetes-preserve-unknown-fields") or "additionalProperties" in known
    if known.get("type") == "object" and "properties" in known and not lax:
        known["additionalProperties"] = False
    return known


with open(sys.argv[1], encoding="utf-8") as file:
    definition = yaml.safe_load(file)
with open(sys.argv[2], encoding="utf-8") as file:
    thing = json.load(file)
group, version = thing["apiVersion"].split("/")
spec = definition["spec"]
assert (group, thing["kind"]) == (spec["group"], spec["names"]["kind"])
(schema,) = [one["schema"] for one in spec["versions"] if one["name"] == version]
schema = strict(schema["openAPIV3Schema"])
schema["properties"]["metadata"] = {"type": "object"}
faults = list(jsonschema.Draft7Validator(schema).iter_errors(thing))
for fault in faults:
    print("/".join(map(str, fault.absolute_path)), fault.message)
if not faults:
    print("valid")
