//! Issues the certificates of proxies, locally or through an external CA.
