"""Programs that generate files of this repository: reference pages, the site, pictures and dashboards."""
