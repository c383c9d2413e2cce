"""Stores for snapshots: directories, S3 buckets, and containers in Azure Blob Storage."""
