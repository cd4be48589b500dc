//! Finds AWS credentials, and signs and sends requests to AWS.
