# Serves Redmine on a loopback port. Usage: server.rb PORT INITIALIZER_DIRECTORY FILES_DIRECTORY
require "./config/application"
Rails.application.config.paths["config/initializers"] << ARGV[1]
# Ruby's SQLite driver blocks all threads while one waits for the lock, including the thread that holds it.
Rails.application.config.allow_concurrency = false
Rails.application.config.logger = ActiveSupport::Logger.new($stderr)
Rails.application.config.log_level = :warn
require "./config/environment"
Attachment.storage_path = ARGV[2]

warn "Redmine #{Redmine::VERSION}"
Rack::Handler.get("webrick").run(Rails.application, Host: "127.0.0.1", Port: Integer(ARGV[0]), AccessLog: [])
