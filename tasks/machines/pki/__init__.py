"""Keys and certificates: the CA, those that hosts and the operator need, and the steps that write them."""
