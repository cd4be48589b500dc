"""The mesh's own reactions to a fault never make an outage longer or larger."""
