#!/bin/sh
# A later installation enables these units again.
for link in /etc/systemd/system/*.wants/@PACKAGE@*.service; do
  if [ -L "$link" ] && [ -d /etc/ikada ]; then
    basename "$link" >> /etc/ikada/@PACKAGE@.enabled
  fi
done
