"""The diagnostic settings and the profiles of ikada-cp.

They depend on how the program was compiled and linked, so run this suite on the packages too:
`make test-system SUITES=diagnostics PACKAGES=target/packages`.
"""
