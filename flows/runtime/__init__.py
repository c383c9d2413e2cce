"""What runs a flow: its decorator, the cluster file, approval, and applying a plan."""
