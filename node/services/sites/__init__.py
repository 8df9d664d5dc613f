"""The main mesh's side of sites: who they are, what they should run, what they report, and what they deliver.

`records` is what all members share. `directory` authenticates and limits sites, and `listener` is the port that they
dial. `catalog` knows the tasks with `sites`, and `sightings` the reports. `exchange` has the routes for sites, and
`routes` those for users. A mesh without sites opens no port and sends no message for them.
"""
