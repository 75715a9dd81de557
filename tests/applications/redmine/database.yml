production:
  adapter: sqlite3
  database: <%= ENV.fetch("REDMINE_DATABASE") %>
  timeout: 20000
