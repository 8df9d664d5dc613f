"""The main mesh's side of sites: who they are, what they should run, what they report, and what they deliver.

`records` is what all members share. `directory` authenticates and limits sites, and `listener` is the port that they
dial. `catalog` knows the tasks with `sites`, and `sightings` the reports. `exchange` has the routes for sites, and
`routes` those for users. `deliveries` takes their buffers, and `sealed_errors` hides the errors of a delivery from
them. `problems` decides what is wrong with a site, and `mask_keys` compares the sites of a task. `views` describes a
site for users, and `overview` for the other services. `service` joins these parts, and `settings` configures them.

A mesh without sites opens no port and sends no message for them.
"""
