#!/usr/bin/env bash
# Runs one compiler or linker command of an optional part. If the command fails, removes its output,
# records the first error, and lets the build continue. The part then cannot be linked, and is not
# installed. See OptionalParts.cmake.
#
# Usage: optional_step.sh REASON_FILE COMMAND...
set -u
reason_file=$1
shift

output="" previous=""
for argument; do
  if [ "$previous" = -o ]; then output=$argument; fi
  previous=$argument
done

messages=$(LC_ALL=C "$@" 2>&1)
status=$?
if [ -n "$messages" ]; then printf '%s\n' "$messages" >&2; fi
if [ "$status" = 0 ]; then
  if [[ $output == *.so ]]; then rm -f "$reason_file"; fi
  exit 0
fi

rm -f "$output"
if [ ! -e "$reason_file" ]; then
  error=$(grep -m 1 -E '(error|fatal) *:|undefined reference|ld: .*[^:]$' <<<"$messages")
  printf 'the compiler failed: %s\n' "${error:-exit status $status}" >"$reason_file"
fi
