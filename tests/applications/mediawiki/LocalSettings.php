<?php
// MediaWiki's configuration for the tests. The environment gives each node its database.
$wgDBtype = 'sqlite';
$wgDBname = 'wiki';
$wgDBservers = [[
    'type' => 'sqlite', 'dbname' => 'wiki', 'dbFilePath' => getenv('WIKI_DATABASE'), 'trxMode' => 'IMMEDIATE',
    'host' => '', 'user' => '', 'password' => '', 'load' => 1, 'flags' => DBO_DEFAULT,
]];
$wgForceDeferredUpdatesPreSend = true;
$wgJobRunRate = 0;
$wgCacheDirectory = getenv('WIKI_DATABASE') . '.cache';
$wgMainCacheType = $wgMessageCacheType = $wgParserCacheType = CACHE_NONE;

$wgServer = getenv('WIKI_URL');
$wgScriptPath = '';
$wgSecretKey = 'used-only-by-tests';
$wgGroupPermissions['*']['noratelimit'] = true;
$wgEnableEmail = $wgPingback = false;
$wgShowExceptionDetails = true;
$wgDebugLogGroups = [];
$wgDBerrorLog = false;
