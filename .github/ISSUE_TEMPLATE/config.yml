contact_links:
  - name: Vulnerability
    url: https://github.com/ikada/ikada/security/advisories/new
    about: Report it privately, and not in an issue.
