"""A mesh goes from `mtls` and tags to identities and labels, and back, under traffic."""
