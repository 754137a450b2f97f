#!/bin/sh
# Write the input of the workflow. A real workflow would download it or query a database.
set -eu
printf '%s\n' 'north 120' 'south 80' 'north 45' 'east 60' 'south 15' >sales.txt
