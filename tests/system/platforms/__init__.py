"""What only some users build: the FIPS programs, the image on a base, and ikadactl for Windows.

The selected programs are compiled first, unless IKADA_PLATFORM_DIR names a folder that has them.
"""
