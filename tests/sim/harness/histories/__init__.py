"""The search over histories: gives services a random past with the real commands, and checks every act.

`acts` lists what can happen, and `operator` carries it out and describes it in a `records.Record`. `checks`
and `names` judge it. They know only the manual and what a user can see, and call none of the product's rules.
`exemptions` lists where they ask for less. `runs.history_runs` draws the acts from a seed.

A new act is a function with `@act`, a new check one with `@check`, and a new setting an entry of `TRAITS`.
"""
