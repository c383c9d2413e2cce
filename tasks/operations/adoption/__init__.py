"""adopt-cluster: moving members from another tool's setup to ours, and rolling that back."""
