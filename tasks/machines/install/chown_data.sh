# shellcheck shell=sh
# Gives the directory $base and what is in it to $owner (USER:GROUP). Links are not followed and keep their owner; so do
# files that have another name, which may be anywhere. find -execdir works in directories that it has opened.
: "${base?}" "${owner?}"

enter_dir "$base" || exit 1
PATH=/usr/sbin:/usr/bin:/sbin:/bin
# Root will work here by path: of the links that others have made, only those between our directories stay.
if [ "$(id -u -- "${owner%:*}")" = 0 ]; then
  find . -type l ! -uid 0 \
    ! \( -name member \( -lname data -o -lname ../member -o -lname '[0-9]*/member' ! -lname '*/*/*' \) \) -delete || exit 1
fi
find . -mindepth 1 -path ./lost+found -prune -o \( -type d -o -type f -links 1 \) \
  -execdir chown -h -- "$owner" {} + || exit 1
chmod 0700 . && chown -- "$owner" . && sync_dirs .
