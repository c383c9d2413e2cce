"""The backup format: compression, encryption, manifests and signatures."""
