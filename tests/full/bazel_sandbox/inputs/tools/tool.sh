#!/bin/sh
echo "tool $0 $*"
