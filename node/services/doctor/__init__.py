"""`collect doctor`: each node examines itself (`service`), and the node that was asked compares them (`diagnosis`)."""
