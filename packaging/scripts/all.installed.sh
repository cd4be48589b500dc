#!/bin/sh
# These units were enabled when the package was removed.
if [ -s /etc/ikada/@PACKAGE@.enabled ] && xargs systemctl enable < /etc/ikada/@PACKAGE@.enabled; then
  echo "To start the units now, run: systemctl start $(xargs < /etc/ikada/@PACKAGE@.enabled)"
  rm /etc/ikada/@PACKAGE@.enabled
fi
