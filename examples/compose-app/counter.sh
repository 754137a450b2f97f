#!/bin/sh
# Handle one connection: record a visit, and return the number of visits so far.
date >>/data/visits
wc -l </data/visits
