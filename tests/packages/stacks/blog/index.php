<?php echo (new mysqli("mysql", "root", "change-me"))->query("select 'blog'")->fetch_row()[0];
