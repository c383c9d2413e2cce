"""Which data of a cluster is current, and the rules for starting or replacing it. One number decides that. Pure."""
