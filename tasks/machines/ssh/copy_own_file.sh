# shellcheck shell=sh
# Writes up to $size bytes of $own_file to descriptor 4. Whatever can't be read is left out.
: "${size?}" "${own_file?}"

if is_root; then
  read_file "$own_file" count="$size" >&4 2>/dev/null || :
else  # where the file system can, cat shares the blocks instead of copying them
  cat -- "$own_file" >&4 2>/dev/null || :
  truncate -s "<$size" /proc/self/fd/4
fi
