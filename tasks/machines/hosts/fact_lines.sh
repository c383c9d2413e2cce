# shellcheck shell=sh
# Prints the lines that fact_lines.py reads.

# Sets field. Most texts are plain: "=" before them needs no extra process, and no base64 starts with it.
encode() {
  case $1 in
    *[!0-9A-Za-z' ./:_=+,@%#()~-']*) field=$(printf %s "$1" | base64 -w0) ;;
    *) field="=$1" ;;
  esac
}

blob() { encode "$2"; plain "$1" "$field"; }

plain() { printf '%s\t%s\n' "$1" "$2"; }
