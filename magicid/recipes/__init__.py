"""The shipped recipes, as TOML files. `magicid.recipe` defines and loads them."""
