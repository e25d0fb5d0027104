"""What the controller runs beside the replicas: keepers, spares, standbys, staging and notifications."""
