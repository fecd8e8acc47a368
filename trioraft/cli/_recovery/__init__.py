"""The parts of ``trioraft recover`` that change nothing.

- `_survey`: what the plan needs to know about one data directory, and its file format.
- `_plan`: decides about each group, from the surveys alone.
- `_text`: describes the plan, and the operator's next steps.
"""
