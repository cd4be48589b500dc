"""The steps that turn packages into a release."""
