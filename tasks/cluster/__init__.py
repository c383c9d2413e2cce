"""Reading a cluster: facts of its hosts, the status of its members, quorum, and advice."""
