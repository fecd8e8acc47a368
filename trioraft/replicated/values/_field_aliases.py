"""Reads a dict that names the fields of a pydantic model by their aliases, as its JSON does.

Only `_conforming` does so. Stored values have the fields' names, and replicas accept nothing else.
"""

from __future__ import annotations

import sys
from typing import Any

from ._conversion import Converter, MisfitError, Model
from ._conversion._converter import Walk, show


def has_field_aliases(converter: Converter) -> bool:
    """Whether a value of this annotation can contain a model that accepts aliases."""
    return any(isinstance(each, Model) and aliases_of(each) for each in converter.reachable())


def aliases_of(model: Model) -> dict[str, list[Any]]:
    """Return the aliases that a model accepts, as `AliasPath` objects by field."""
    if not model.fields or model.kind.model_config.get("validate_by_alias") is False:
        return {}
    path = sys.modules["pydantic.aliases"].AliasPath
    return {
        name: [path(one) if type(one) is str else one for one in getattr(alias, "choices", [alias])]
        for name, info in model.kind.model_fields.items()
        if (alias := info.validation_alias) not in (None, name)
    }


def by_field_name(
    model: Model, aliases: dict[str, list[Any]], plain: Any, walk: Walk
) -> dict[Any, Any]:
    """Like `Model.untagged`, and replaces aliases. A dict whose keys are all names of fields stays
    as it is, even if one field's name is the alias of another.
    """
    given = model.untagged(plain, walk)
    keys = {each.path[0] for paths in aliases.values() for each in paths}
    if keys.isdisjoint(given.keys() - model.fields.keys()):
        return given
    found, used = dict[str, Any](), set()
    for name, paths in aliases.items():
        for each in paths:
            item = each.search_dict_for_path(given)
            if item is not sys.modules["pydantic_core"].PydanticUndefined:
                found.setdefault(name, item)
                used.add(each.path[0])
    others = {key: item for key, item in given.items() if key not in used}
    if twice := [name for name in found if name in others]:
        raise MisfitError(f"{show(twice[0])} is given by its name and by its alias: remove one")
    return others | found
