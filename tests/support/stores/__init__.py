"""Real servers for stores, other than Ceph: MinIO, SeaweedFS, Garage, rclone, and Azurite for Azure."""
