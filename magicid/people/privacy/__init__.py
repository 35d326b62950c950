"""Records consent, blocks and take-downs. `permission` decides from them whether a person's data may be used."""
