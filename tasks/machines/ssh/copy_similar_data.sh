# shellcheck shell=sh
# Fills the temporary file $p with up to $size bytes of $own_file, or else of standard input. Prints the checksum of each
# $block bytes, with the script $print_checksum. Needs the functions open_temporary_file and copy_own_file.
: "${d?}" "${p?}" "${f?}" "${size?}" "${own_file?}" "${block?}" "${print_checksum?}"

[ -d "$d" ] || (umask 022; mkdir -p -- "$d")
rm -f -- "$p" "$f"  # an earlier attempt may still be writing to it
open_temporary_file
if [ ! -f "$own_file" ]; then
  dd bs=1M count="$size" iflag=count_bytes,fullblock status=none >&4
else
  copy_own_file
fi
SHELL=/bin/sh split -b "$block" --filter="$print_checksum" -- "$p" || :
