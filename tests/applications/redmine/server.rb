# Serves Redmine on a loopback port. Usage: server.rb PORT INITIALIZER_DIRECTORY
require "./config/application"
Rails.application.config.paths["config/initializers"] << ARGV[1]
require "./config/environment"

warn "Redmine #{Redmine::VERSION}"
Rack::Handler.get("webrick").run(Rails.application, Host: "127.0.0.1", Port: Integer(ARGV[0]), AccessLog: [])
