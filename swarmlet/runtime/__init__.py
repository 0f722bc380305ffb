"""How a task runs on a node: one interface (`base`), two ways (`docker`, `process`).

The agent runs tasks with it; the Engine API and the lab use its client of the engine. A runtime never
talks to a manager and knows nothing of services, slots or other nodes beyond what is in a task.
"""
