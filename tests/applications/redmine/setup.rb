# Creates the Redmine database that every run copies: the schema, the default data and an administrator for the API.
require "./config/environment"

ActiveRecord::Migration.verbose = false
ActiveRecord::Tasks::DatabaseTasks.migrations_paths = ["db/migrate"]
ActiveRecord::Base.connection.migration_context.migrate
ActiveRecord::Base.descendants.each(&:reset_column_information)
Redmine::DefaultData::Loader.load("en")

Setting.rest_api_enabled = "1"
Setting.notified_events = []
Setting.gravatar_enabled = "0"
User.find_by!(login: "admin").update!(password: "marmot-test-password", must_change_passwd: false)
IssueCustomField.create!(name: "Customer", field_format: "string", is_for_all: true, trackers: Tracker.all)
